# MaSS with three arguments tuned, and mL-BFGS as its authors run it, on the CNN.
config: ../workloads/cnn.yaml
target: 89
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {nesterov: true}}
    tune: {optimizer.lr: [0.1, 0.3], optimizer.momentum: [0.8, 0.9], optimizer.weight_decay: [0.0, 0.0002]}
  MaSS:
    control: SGD
    overrides: {optimizer: MaSS}
    tune: {optimizer.lr: [0.1, 0.3], optimizer.alpha: [0.05, 0.15], optimizer.kappa_tilde: [2.0, 8.0]}
  mL-BFGS, authors' settings:
    control: SGD
    overrides:
      optimizer:
        class_path: MLBFGS
        init_args:
          variant: reference
          lr: 0.1
          beta: 0.999
          pair_momentum: 0.9
          damping: 0.01
          weight_decay: 0.0002
          max_norm_ratio: null
          # All but the first convolution and the classifier.
          blocks: [[net.3.weight, net.4.weight, net.4.bias, net.7.weight, net.8.weight, net.8.bias]]
  mL-BFGS, authors' settings, tuned:
    like: mL-BFGS, authors' settings
    control: SGD
    tune: {optimizer.lr: [0.03, 0.1, 0.3, 1.0]}
