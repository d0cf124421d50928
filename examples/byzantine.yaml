# lightning-sgd fit --config examples/byzantine.yaml --test_after_fit true
# lightning-sgd report runs/byzantine

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: torch.optim.SGD       # no momentum here: the strategy applies it per rank
  init_args:
    lr: 0.3

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: mlp
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # per rank

trainer:
  max_epochs: 10
  accelerator: cpu                  # the model is too small to need a GPU
  devices: 5                        # ranks, of which one may be faulty: fewer than a quarter
  strategy:
    class_path: lightning_sgd.ByzantineStrategy
    init_args:
      aggregator: filter            # the paper's rule; omit it unless a rank may attack
      num_byzantine: 1
      worker_momentum: 0.9
      attack: lightning_sgd.SignFlip  # simulated attack: rank 3 negates its update; remove these two lines for real runs
      byzantine_ranks: [3]
      robust_metrics: true
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: byzantine, version: ""}  # runs/byzantine/metrics.csv
  callbacks:
    - class_path: lightning_sgd.ByzantineMonitor
      init_args: {every_n_steps: 10, alarm_share: null}  # reports rank 3 at the end
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
