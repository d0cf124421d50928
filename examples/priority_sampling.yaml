# lightning-sgd fit --config examples/priority_sampling.yaml --test_after_fit true
# lightning-sgd report runs/priority_sampling

seed_everything: 0                  # seeds the weights; the data module has its own seed

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: [64]
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 32
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.5

trainer:
  max_epochs: 12
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: priority_sampling, version: ""}  # runs/priority_sampling/metrics.csv
  callbacks:
    # Enable priority sampling; all arguments are optional.
    - class_path: lightning_sgd.PrioritySampling
      init_args:
        beta: 1.0                   # unbiased; 0.5 can be faster, but inflates rare probabilities
        uniform_mix: 0.5            # fraction of samples drawn uniformly
        warmup_epochs: 1
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
