# Fashion-MNIST with a small batch-normalized CNN, two epochs.
# Runs by itself too: lightning-sgd fit --config cnn.yaml --test_after_fit true
model:
  class_path: lightning_sgd.study.models.CNN
data:
  class_path: lightning_sgd.study.data.IDXDataModule
  init_args: {batch_size: 128}
optimizer:
  class_path: torch.optim.AdamW
lr_scheduler:
  class_path: lightning_sgd.study.models.WarmupCosine
  init_args: {num_steps: 860}
trainer:
  max_steps: 860
  val_check_interval: 86
  check_val_every_n_epoch: null
  num_sanity_val_steps: 0
  accelerator: cpu
  devices: 1
  enable_checkpointing: false
