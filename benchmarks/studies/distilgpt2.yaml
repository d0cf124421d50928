# The learning rates of DDP and PowerSGD for distilgpt2_schedules.yaml, and their losses at equal steps on four ranks.
config: ../../lightning_sgd/study/workloads/text.yaml
validation_metric: val/loss
test_metric: test/loss
num_seeds: 2
overrides:
  model: benchmarks.studies.distilgpt2.UpperBlocks
  data: benchmarks.studies.distilgpt2.FrozenFeatures
  data.batch_size: 2
  optimizer.fused: true
  trainer.devices: 4
  trainer.max_steps: 128
  trainer.val_check_interval: 128
  lr_scheduler.num_steps: 128
methods:
  Before training:
    overrides: {optimizer.lr: 0.0, trainer.devices: 1, trainer.max_steps: 1}
  DDP:
    overrides: {trainer.strategy: ddp_fork}
    tune: {optimizer.lr: [0.0006, 0.0012, 0.0024]}
  DDP with PowerSGD, rank 8:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: lightning_sgd.study._power_sgd._PowerSGD
        # torch advises a dense warm-up for a tenth of the steps.
        init_args: {rank: 8, dense_steps: 13, start_method: fork}
    tune: {optimizer.lr: [0.0006, 0.0012, 0.0024]}
  DDP with PowerSGD, rank 4:
    control: DDP
    like: DDP with PowerSGD, rank 8
    overrides: {trainer.strategy.rank: 4}
