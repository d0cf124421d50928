# Complete schedules on two ranks that reach DDP's loss, for the network lab's time to that loss.
config: ../../lightning_sgd/study/workloads/text.yaml
validation_metric: val/loss
test_metric: test/loss
num_seeds: 2
overrides:
  model: benchmarks.studies.distilgpt2.UpperBlocks
  data: benchmarks.studies.distilgpt2.FrozenFeatures
  data.batch_size: 4
  optimizer.lr: 0.0012
  optimizer.fused: true
  trainer.devices: 2
  trainer.max_steps: 128
  trainer.val_check_interval: 128
  lr_scheduler.num_steps: 128
methods:
  # DDP's gradient does not depend on how the batch is split, so these are the runs of distilgpt2.yaml.
  DDP; 128 steps:
    overrides: {trainer.strategy: ddp_fork, trainer.devices: 4, data.batch_size: 2}
  DDP with PowerSGD, rank 16; 148 steps:
    overrides:
      trainer.strategy:
        class_path: lightning_sgd.study._power_sgd._PowerSGD
        init_args: {rank: 16, start_method: fork}
      trainer.max_steps: 148
      trainer.val_check_interval: 148
      lr_scheduler.num_steps: 148
  DDP with PowerSGD, rank 16; 164 steps:
    like: DDP with PowerSGD, rank 16; 148 steps
    overrides: {trainer.max_steps: 164, trainer.val_check_interval: 164, lr_scheduler.num_steps: 164}
  local_sgd_int2; 140 steps:
    overrides:
      trainer.strategy: local_sgd_int2_fork
      trainer.max_steps: 140
      trainer.val_check_interval: 140
      lr_scheduler.num_steps: 140
