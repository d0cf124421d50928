# One short row of the built-in study `defaults`, which `make defaults` and `make matrix` run in full.
config: ../lightning_sgd/study/workloads/mlp.yaml
overrides:
  lr_scheduler: null
  model.hidden_sizes: [64]
  trainer.devices: 2
  trainer.max_steps: 250
  trainer.val_check_interval: 250
  trainer.strategy: {class_path: LocalSGDStrategy, init_args: {start_method: fork}}
num_seeds: 1
threshold: 70
methods:
  LocalSGDStrategy:
