# lightning-sgd fit --config examples/batch_size_doubling.yaml --test_after_fit true
# lightning-sgd report runs/batch_size_doubling

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 8
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.1

trainer:
  max_epochs: 10
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 20
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: batch_size_doubling, version: ""}  # runs/batch_size_doubling/metrics.csv
  callbacks:
    # Enable batch size doubling; all arguments are optional.
    - class_path: lightning_sgd.BatchSizeDoubling
      init_args:
        every_n_steps: 200          # or every_n_epochs, or a schedule such as {0: 8, 500: 32}
        max_batch_size: 128         # global batch size, summed over ranks
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
