# `make elastic` starts three replicas of this config, kills one and restarts it.
# On its own it trains one replica, which needs no lighthouse:
# lightning-sgd fit --config examples/elastic_local_sgd.yaml
# lightning-sgd report runs/elastic_local_sgd

seed_everything: 0                  # must be the same in all replicas

optimizer:
  class_path: torch.optim.SGD       # any one optimizer; a restarted replica gets its state from a peer
  init_args:
    lr: 0.05
    momentum: 0.9

model:
  class_path: lightning_sgd.DigitsClassifier
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # per rank; each replica reads its own shard

trainer:
  max_epochs: 15
  accelerator: cpu                  # the model is too small to need a GPU
  devices: 1                        # ranks of this replica
  strategy:
    class_path: lightning_sgd.ElasticLocalSGDStrategy
    init_args:
      period: 4                     # steps between rounds
      compression: int2             # raises the loss less than a longer period does
      num_replicas: 1               # with more, start one job per replica, and set:
      # replica_id: 0               # 0 to num_replicas - 1; or REPLICA_GROUP_ID
      # lighthouse: http://host:29510   # or TORCHFT_LIGHTHOUSE
  log_every_n_steps: 8
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: elastic_local_sgd, version: ""}  # several replicas log to replica_*/version_*
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        dirpath: runs/elastic_local_sgd/checkpoints  # the same for every start, unlike the log folder
        save_last: true             # `--ckpt_path last` resumes after all replicas were lost
