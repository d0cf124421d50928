# lightning-sgd fit --config examples/overlap_local_sgd.yaml --test_after_fit true
# lightning-sgd report runs/overlap_local_sgd

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: lightning_sgd.MaSS    # any optimizer; each rank keeps its own momentum
  init_args:
    lr: 0.1

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: cnn
    batch_norm: true
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # per rank

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  devices: 2                        # ranks; the strategy has no effect with 1
  strategy:
    class_path: lightning_sgd.OverlapLocalSGDStrategy
    init_args:
      period: 2                     # steps that overlap with each all-reduce
      # outer_optimizer: average    # the paper's anchor, instead of the delayed average
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: overlap_local_sgd, version: ""}  # runs/overlap_local_sgd/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
