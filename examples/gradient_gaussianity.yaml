# lightning-sgd fit --config examples/gradient_gaussianity.yaml --test_after_fit true
# lightning-sgd report runs/gradient_gaussianity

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
    init_args: {save_dir: runs, name: gradient_gaussianity, version: ""}  # runs/gradient_gaussianity/metrics.csv
  callbacks:
    # Enable the monitor; all arguments are optional.
    - class_path: lightning_sgd.GaussianityMonitor
      init_args:
        every_n_steps: 60           # or every_n_epochs
        num_batches: 128            # extra batches per measurement
        max_overhead: null          # no limit for this short run; the default is 2 % of training time
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
