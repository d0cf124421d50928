# lightning-sgd fit --config examples/sharded_step.yaml --test_after_fit true
# lightning-sgd report runs/sharded_step

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: lightning_sgd.MLBFGS  # 24 state values per parameter, sharded across ranks
  init_args:
    lr: 0.1
    curvature_every_n_steps: 20
lr_scheduler:
  class_path: torch.optim.lr_scheduler.CosineAnnealingLR
  init_args:
    T_max: 15                       # epochs

model:
  class_path: lightning_sgd.DigitsClassifier
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 32                  # per rank

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  devices: 2                        # ranks, each with half of the optimizer's state
  strategy:
    class_path: lightning_sgd.ShardedStepStrategy
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: sharded_step, version: ""}  # runs/sharded_step/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
