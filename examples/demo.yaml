# examples/demo.yaml
seed_everything: 0

model: lightning_sgd.DigitsClassifier   # an ordinary LightningModule; use your own
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args: {batch_size: 16, label_noise: 0.1}

optimizer:
  class_path: lightning_sgd.NovoGrad    # normalizes gradients per layer
  init_args: {lr: 0.03}

trainer:
  max_epochs: 10
  accelerator: cpu
  devices: 2
  strategy:
    # Instead of DDP: average the weights every 4 steps, at 2 bits per weight.
    class_path: lightning_sgd.LocalSGDStrategy
    init_args: {compression: int2}
  callbacks:
    - class_path: lightning_sgd.TailIndexMonitor    # gradient noise and spikes
    - class_path: lightning_sgd.HardSampleMonitor   # wrong labels
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: demo, version: ""}
