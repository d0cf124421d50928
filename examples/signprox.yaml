# lightning-sgd fit --config examples/signprox.yaml --test_after_fit true
# lightning-sgd report runs/signprox

seed_everything: 0                  # seeds the weights; the data module has its own seed

# Use SignProx; momentum is optional.
optimizer:
  class_path: lightning_sgd.SignProx
  init_args:
    lr: 0.002                       # every weight moves by at most lr
    regularizer: l1
    strength: 0.0003                # weights with a gradient below this move to zero
    momentum: 0.9                   # averages out mini-batch noise before taking the sign
# Sign updates have a fixed magnitude, so decay the learning rate to zero.
lr_scheduler:
  class_path: torch.optim.lr_scheduler.PolynomialLR
  init_args:
    total_iters: 10                 # epochs
    power: 1.0

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: mlp
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16

trainer:
  max_epochs: 10
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: signprox, version: ""}  # runs/signprox/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
