# The settings that `lightning-sgd plan` needs besides those of `text_strategies`, at its global batch size and learning rate.
config: ../../lightning_sgd/study/workloads/text.yaml
validation_metric: val/loss
test_metric: test/loss
num_seeds: 1
overrides:
  optimizer.lr: 0.02
  trainer.devices: 4
  trainer.max_steps: 1024
  trainer.val_check_interval: 1024
  lr_scheduler.num_steps: 1024
methods:
  # Four ranks suffice: DDP's gradient does not depend on how the batch is split.
  DDP:
    overrides: {trainer.strategy: ddp_fork}
  4 replicas, period 8:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 8, compression: int2, start_method: fork}
  4 replicas, period 4, int1:
    control: DDP
    like: 4 replicas, period 8
    overrides: {trainer.strategy.period: 4, trainer.strategy.compression: int1}
  4 replicas, period 8, int1:
    control: DDP
    like: 4 replicas, period 8
    overrides: {trainer.strategy.compression: int1}
  16 replicas, period 2, int1:
    control: DDP
    like: 4 replicas, period 8
    overrides: {trainer.strategy.period: 2, trainer.strategy.compression: int1, trainer.devices: 16, data.batch_size: 4}
  4 replicas, period 4, overlap:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: OverlapLocalSGDStrategy
        init_args: {period: 4, fragments: 4, compression: int2, start_method: fork}
  4 replicas, period 8, overlap, int1:
    control: DDP
    like: 4 replicas, period 4, overlap
    overrides: {trainer.strategy.period: 8, trainer.strategy.compression: int1}
