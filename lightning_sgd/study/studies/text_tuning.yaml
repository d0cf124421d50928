# NovoGrad and AdamW on the language model, with three arguments tuned.
config: ../workloads/text.yaml
validation_metric: val/loss
test_metric: test/loss
columns: {test accuracy: test/accuracy}
methods:
  AdamW:
    overrides: {optimizer: AdamW}
    tune:
      optimizer.lr: [0.01, 0.02]
      optimizer.betas: [[0.9, 0.95], [0.9, 0.999]]
      optimizer.weight_decay: [0.01, 0.1, 0.3]
  NovoGrad:
    control: AdamW
    overrides: {optimizer: NovoGrad}
    tune:
      optimizer.lr: [0.03, 0.06]
      optimizer.betas: [[0.95, 0.25], [0.95, 0.98]]
      optimizer.weight_decay: [0.001, 0.003, 0.01]
