# Loss against bytes on four ranks, on the language model. Every row has DDP's learning rate.
config: ../workloads/text.yaml
validation_metric: val/loss
test_metric: test/loss
columns: {test accuracy: test/accuracy}
overrides:
  optimizer.lr: 0.02
  trainer.devices: 4
  trainer.max_steps: 2048
  trainer.val_check_interval: 2048
  lr_scheduler.num_steps: 2048
methods:
  DDP:
    overrides: {trainer.strategy: ddp_fork}
  DDP with PowerSGD:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: lightning_sgd.study._power_sgd._PowerSGD
        init_args: {start_method: fork}
  local_sgd_int2:
    control: DDP
    overrides: {trainer.strategy: local_sgd_int2_fork}
