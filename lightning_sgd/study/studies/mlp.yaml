# Optimizers and training callbacks on the MLP.
config: ../workloads/mlp.yaml
target: 86
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
    tune: {optimizer.lr: [0.03, 0.1, 0.3]}
  AdamW:
    overrides: {optimizer: AdamW}
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
  MaSS:
    control: SGD
    overrides: {optimizer: MaSS}
    tune: {optimizer.lr: [0.03, 0.1, 0.3]}
  NovoGrad:
    control: AdamW
    overrides:
      optimizer: {class_path: NovoGrad, init_args: {weight_decay: 0.001}}
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  mL-BFGS:
    control: SGD
    overrides: {optimizer: MLBFGS}
    tune: {optimizer.lr: [0.007, 0.02, 0.06]}
  TRSGD:
    control: SGD
    overrides: {optimizer: TRSGD}
    tune: {optimizer.lr: [0.1, 0.3, 1.0]}
  TRAdam:
    control: AdamW
    overrides: {optimizer: TRAdam}
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
  SignProx:
    control: SGD
    overrides:
      optimizer: {class_path: SignProx, init_args: {strength: 0.0003, clamp_at_zero: true}}
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
  SGD, constant rate:
    control: SGD
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
      lr_scheduler: null
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  Tail averaging:
    control: SGD
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
      lr_scheduler: null
      trainer.callbacks+: TailAveraging
    tune: {optimizer.lr: [0.03, 0.1, 0.3]}
  Batch doubling:
    control: SGD
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
      lr_scheduler: null
      trainer.max_steps: -1
      trainer.max_epochs: 3
      trainer.callbacks+: {class_path: BatchSizeDoubling, init_args: {every_n_steps: 150}}
    tune: {optimizer.lr: [0.03, 0.1, 0.3]}
