# TRA at batch size 8 with its authors' schedule, to convergence on 1,000 images.
config: ../workloads/cnn.yaml
overrides:
  data.num_val: 59000
  data.batch_size: 8
  trainer.max_steps: 5000  # 40 epochs
  trainer.val_check_interval: 5000
  trainer.limit_val_batches: 10
  trainer.callbacks+: lightning_sgd.study._probes._TrainingFit
  lr_scheduler: {class_path: torch.optim.lr_scheduler.MultiStepLR, init_args: {milestones: [20, 30]}}
columns: {train accuracy: train/accuracy, train loss: train/loss}
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, weight_decay: 0.0001}}
    tune: {optimizer.lr: [0.003, 0.01, 0.03, 0.1]}
  TRSGD:
    control: SGD
    overrides: {optimizer: TRSGD}
    tune: {optimizer.lr: [0.01, 0.03, 0.1, 0.3]}
  Adam:
    overrides:
      optimizer: {class_path: Adam, init_args: {weight_decay: 0.0001}}
    tune: {optimizer.lr: [0.0003, 0.001, 0.003]}
  TRAdam:
    control: Adam
    overrides: {optimizer: TRAdam}
    tune: {optimizer.lr: [0.001, 0.003, 0.01]}
  # The authors' comparison, and SGD at TRSGD's mean learning rate, which is 0.29 times the nominal one.
  SGD at 0.1: {like: SGD, overrides: {optimizer.lr: 0.1}}
  TRSGD at 0.1: {like: TRSGD, control: SGD at 0.1, overrides: {optimizer.lr: 0.1}}
  SGD at 0.03: {like: SGD, control: SGD at 0.1, overrides: {optimizer.lr: 0.03}}
