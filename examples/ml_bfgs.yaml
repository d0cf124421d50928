# lightning-sgd fit --config examples/ml_bfgs.yaml --test_after_fit true
# lightning-sgd report runs/ml_bfgs

seed_everything: 0                  # seeds the weights; the data module has its own seed

# Use mL-BFGS.
optimizer:
  class_path: lightning_sgd.MLBFGS
  init_args:
    lr: 0.1                         # suits this short, decayed run; omit it on other data to start from 0.02
    curvature_every_n_steps: 20     # an epoch has 21 steps; 50 is for longer runs
# Learning rate decay is part of the authors' recipe.
lr_scheduler:
  class_path: torch.optim.lr_scheduler.CosineAnnealingLR
  init_args:
    T_max: 15                       # epochs

model:
  class_path: lightning_sgd.DigitsClassifier
data:
  class_path: lightning_sgd.DigitsDataModule

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: ml_bfgs, version: ""}  # runs/ml_bfgs/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
