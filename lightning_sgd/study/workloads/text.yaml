# Python's language reference with a two-layer byte-level transformer.
# Runs by itself too: lightning-sgd fit --config text.yaml --test_after_fit true
model:
  class_path: lightning_sgd.study.models.LanguageModel
data:
  class_path: lightning_sgd.study.data.TextDataModule
  init_args: {batch_size: 16}
optimizer:
  class_path: torch.optim.AdamW
lr_scheduler:
  class_path: lightning_sgd.study.models.WarmupCosine
  init_args: {num_steps: 800}
trainer:
  max_steps: 800
  val_check_interval: 80
  check_val_every_n_epoch: null
  num_sanity_val_steps: 0
  accelerator: cpu
  devices: 1
  enable_checkpointing: false
  gradient_clip_val: 1.0
