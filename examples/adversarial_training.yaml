# lightning-sgd fit --config examples/adversarial_training.yaml --test_after_fit true
# lightning-sgd report runs/adversarial_training

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [256]             # adversarial training benefits from wide layers
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 64
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.1
    momentum: 0.9

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: adversarial_training, version: ""}  # runs/adversarial_training/metrics.csv
  callbacks:
    # Enable adversarial training.
    - class_path: lightning_sgd.AdversarialTraining
      init_args:
        attack:
          norm: linf                # every pixel changes by at most eps
          eps: 0.1                  # pixels are between 0 and 1
          steps: 7
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: robust/val_loss    # test the most robust checkpoint
        mode: min
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
