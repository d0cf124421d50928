# lightning-sgd fit --config examples/skip_bad_steps.yaml --test_after_fit true
# lightning-sgd report runs/skip_bad_steps

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 37                  # leaves one sample for the last batch of each epoch, whose gradient may spike
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.05
    momentum: 0.9

trainer:
  max_epochs: 20
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 20
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: skip_bad_steps, version: ""}  # runs/skip_bad_steps/metrics.csv
  callbacks:
    # Skip steps whose gradient is not finite, and report spikes. To skip large steps too, set `max_norm`.
    - class_path: lightning_sgd.SkipBadSteps
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
