# Optimizers and training callbacks on the CNN.
config: ../workloads/cnn.yaml
target: 89
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
    tune: {optimizer.lr: [0.1, 0.3, 1.0]}
  AdamW:
    overrides: {optimizer: AdamW}
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
  MaSS:
    control: SGD
    overrides: {optimizer: MaSS}
    tune: {optimizer.lr: [0.1, 0.3, 1.0]}
  NovoGrad:
    control: AdamW
    overrides:
      optimizer: {class_path: NovoGrad, init_args: {weight_decay: 0.001}}
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  mL-BFGS:
    control: SGD
    overrides: {optimizer: MLBFGS}
    tune: {optimizer.lr: [0.02, 0.06, 0.2]}
  Tail averaging:
    control: SGD
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
      lr_scheduler: null
      trainer.callbacks+: {class_path: TailAveraging, init_args: {num_batches: 20}}
    tune: {optimizer.lr: [0.03, 0.1, 0.3]}
  Weight rescaling:
    like: SGD
    control: SGD
    overrides: {trainer.callbacks+: WeightRescaling}
  MaSS, card: {control: SGD, overrides: {optimizer: MaSS, optimizer.lr: 0.1}}
  mL-BFGS, card: {control: SGD, overrides: {optimizer: MLBFGS, optimizer.lr: 0.02}}
