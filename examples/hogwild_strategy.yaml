# lightning-sgd fit --config examples/hogwild_strategy.yaml --test_after_fit true
# lightning-sgd report runs/hogwild_strategy

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.05                        # same as for a single process

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # per process

trainer:
  max_epochs: 15
  accelerator: cpu                  # shared memory requires the CPU
  devices: 2                        # processes; each trains on its own data shard
  strategy:
    class_path: lightning_sgd.HogwildStrategy
    init_args:
      share_optimizer_state: false  # true shares momentum and Adam state between processes
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: hogwild_strategy, version: ""}  # runs/hogwild_strategy/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
