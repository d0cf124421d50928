# lightning-sgd fit --config examples/rank_collapse.yaml --test_after_fit true
# lightning-sgd report runs/rank_collapse

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: mlp
    hidden_sizes: [64, 64, 64]
    batch_norm: true
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # small batches,
    num_val: 289                    # leaves 63 full batches: a partial batch would skew the BatchNorm statistics
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.05                        # a high learning rate
    weight_decay: 5.0e-3            # and weight decay favor low rank; compare with 0

trainer:
  max_epochs: 25
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: rank_collapse, version: ""}  # runs/rank_collapse/metrics.csv
  callbacks:
    # Enable the monitor; all arguments are optional.
    - class_path: lightning_sgd.RankMonitor
      init_args:
        every_n_steps: 100          # or every_n_epochs
        log_layers: true            # log each matrix as well as the mean
        max_overhead: 0.05          # measure less often if the overhead exceeds 5 %
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
