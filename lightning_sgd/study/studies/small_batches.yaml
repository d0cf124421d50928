# TRA on the CNN with batches of 8, as in its paper.
config: ../workloads/cnn.yaml
overrides:
  data.batch_size: 8
  trainer.max_steps: 2000
  trainer.val_check_interval: 2000
  lr_scheduler.num_steps: 2000
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, weight_decay: 0.0001}}
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  TRSGD:
    control: SGD
    overrides: {optimizer: TRSGD}
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  Adam:
    overrides:
      optimizer: {class_path: Adam, init_args: {weight_decay: 0.0001}}
    tune: {optimizer.lr: [0.001, 0.003, 0.01]}
  TRAdam:
    control: Adam
    overrides: {optimizer: TRAdam}
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
