# scikit-learn's digits with an MLP: for smoke tests only.
model: lightning_sgd.DigitsClassifier
data: lightning_sgd.DigitsDataModule
optimizer:
  class_path: torch.optim.SGD
  init_args: {lr: 0.1, momentum: 0.9}
trainer:
  max_epochs: 10
  check_val_every_n_epoch: 10
  num_sanity_val_steps: 0
  accelerator: cpu
  devices: 1
  enable_checkpointing: false
