# lightning-sgd fit --config examples/tail_index.yaml --test_after_fit true
# lightning-sgd report runs/tail_index

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: mlp
    hidden_sizes: [64, 64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 32
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.1

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: tail_index, version: ""}  # runs/tail_index/metrics.csv
  callbacks:
    # Enable the monitor; all arguments are optional.
    - class_path: lightning_sgd.TailIndexMonitor
      init_args:
        every_n_steps: 50           # or every_n_epochs
        max_overhead: null          # makes this short run repeatable; remove it to keep the default time budget
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
