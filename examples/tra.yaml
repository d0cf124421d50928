# lightning-sgd fit --config examples/tra.yaml --test_after_fit true
# lightning-sgd report runs/tra

seed_everything: 0                  # seeds the weights; the data module has its own seed

# Use TRSGD; lambda_w and inner_steps are optional.
optimizer:
  class_path: lightning_sgd.TRSGD
  init_args:
    lr: 0.1                         # at the start of a stage; 0.29 of it on average
    lambda_w: 0.01                  # a tenth of lr, the authors' value
    inner_steps: 10
lr_scheduler:
  class_path: torch.optim.lr_scheduler.MultiStepLR
  init_args:
    milestones: [3, 5]              # epochs; the authors decay at 50 % and 75 % of training
    gamma: 0.1

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 4                   # tiny on purpose: plain SGD at lr 0.1 fails here

trainer:
  max_epochs: 6
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 50
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: tra, version: ""}  # runs/tra/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
