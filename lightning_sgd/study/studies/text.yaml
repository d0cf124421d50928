# Optimizers on the language model.
config: ../workloads/text.yaml
columns: {test loss: test/loss}
target: 45
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
    tune: {optimizer.lr: [0.3, 1.0, 3.0]}
  AdamW:
    overrides: {optimizer: AdamW}
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
  MaSS:
    control: SGD
    overrides: {optimizer: MaSS}
    tune: {optimizer.lr: [0.3, 1.0, 3.0]}
  NovoGrad:
    control: AdamW
    overrides:
      optimizer: {class_path: NovoGrad, init_args: {weight_decay: 0.001}}
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  mL-BFGS:
    control: SGD
    overrides: {optimizer: MLBFGS}
    tune: {optimizer.lr: [0.06, 0.2, 0.6]}
