# lightning-sgd fit --config examples/tail_averaging.yaml --test_after_fit true
# lightning-sgd test --config examples/tail_averaging.yaml --ckpt_path FILE

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16
    label_noise: 0.25               # label noise keeps the gradients noisy
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.03                        # constant: averaging removes the noise
    momentum: 0.9

trainer:
  max_epochs: 10
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 20
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: tail_averaging, version: ""}  # runs/tail_averaging/metrics.csv
  callbacks:
    # Enable weight averaging; all arguments are optional.
    - class_path: lightning_sgd.TailAveraging
      init_args:
        start: 0.5                  # fraction of total steps; the integer 500 means step 500
        kind: tail                  # or anytime, or ema
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # uses the averaged weights once averaging starts
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
