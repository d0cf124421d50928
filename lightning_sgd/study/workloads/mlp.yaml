# Fashion-MNIST with a 784-256-10 MLP, three epochs.
# Runs by itself too: lightning-sgd fit --config mlp.yaml --test_after_fit true
model:
  class_path: lightning_sgd.study.models.MLP
data:
  class_path: lightning_sgd.study.data.IDXDataModule
  init_args: {batch_size: 128}
optimizer:
  class_path: torch.optim.AdamW
lr_scheduler:
  class_path: lightning_sgd.study.models.WarmupCosine
  init_args: {num_steps: 1290}
trainer:
  max_steps: 1290
  val_check_interval: 86
  check_val_every_n_epoch: null
  num_sanity_val_steps: 0
  accelerator: cpu
  devices: 1
  enable_checkpointing: false
