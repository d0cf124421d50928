# PrioritySampling against shuffling on the CNN, for four epochs and for 1/1.6 of the steps.
config: ../workloads/cnn.yaml
overrides:
  optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
  trainer.max_steps: 1720
  lr_scheduler.num_steps: 1720
target: 90
methods:
  Shuffling:
    tune: &rates {optimizer.lr: [0.03, 0.1, 0.3]}
  Priority:
    control: Shuffling
    overrides:
      trainer.callbacks+: {class_path: PrioritySampling, init_args: {draw_every_n_batches: 8}}
    tune: *rates
  Priority, biased:
    like: Shuffling
    control: Shuffling
    overrides:
      trainer.callbacks+:
        class_path: PrioritySampling
        init_args: {draw_every_n_batches: 8, beta: 0.5}
  Shuffling, short:
    like: Shuffling
    control: Shuffling
    overrides: &short {trainer.max_steps: 1075, lr_scheduler.num_steps: 1075}
  Priority, short: {like: Priority, control: Shuffling, overrides: *short}
