# lightning-sgd fit --config examples/mass.yaml --test_after_fit true
# lightning-sgd report runs/mass

seed_everything: 0                  # seeds the weights; the data module has its own seed

# Use MaSS; alpha and kappa_tilde are optional.
optimizer:
  class_path: lightning_sgd.MaSS
  init_args:
    lr: 0.1                         # start at 1/3 to 1/2 of the highest stable learning rate of plain SGD
    alpha: 0.05                     # the authors' value, acceleration gamma = 0.905
    kappa_tilde: 2.0                # 1 would be Nesterov, 1/alpha = 20 plain SGD

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: cnn               # fits the 1000 images exactly: the interpolation regime that MaSS assumes
    batch_norm: true
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: mass, version: ""}  # runs/mass/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
