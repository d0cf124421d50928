# lightning-sgd fit --config examples/gossip_pga.yaml --test_after_fit true
# lightning-sgd report runs/gossip_pga

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: lightning_sgd.MaSS    # any optimizer; each rank keeps its own momentum
  init_args:
    lr: 0.1

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: cnn
    batch_norm: true
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # per rank

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  devices: 2                        # ranks; the topology matters with 4 or more
  strategy:
    class_path: lightning_sgd.GossipPGAStrategy  # these settings have the name gossip_pga
    init_args:
      topology: one_peer_exponential  # or class_path: lightning_sgd.Torus, init_args: {rows: 4}
      period: 6                     # steps between global averages; null for gossip only
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: gossip_pga, version: ""}  # runs/gossip_pga/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
