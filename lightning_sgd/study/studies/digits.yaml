# A smoke test on scikit-learn's digits, which `lightning-sgd reproduce --quick` runs in place of the other studies.
config: ../workloads/digits.yaml
num_seeds: 1
columns: {effective rank: rank/effective_rank}
methods:
  SGD:
    overrides: {trainer.callbacks+: RankMonitor}
  SGD, weight decay: {like: SGD, overrides: {optimizer.weight_decay: 0.02}}
  MaSS: {overrides: {optimizer: MaSS}}
  NovoGrad: {overrides: {optimizer: NovoGrad}}
  TRSGD: {overrides: {optimizer: TRSGD}}
  TailAveraging: {overrides: {trainer.callbacks+: TailAveraging}}
  PrioritySampling: {overrides: {trainer.callbacks+: PrioritySampling}}
