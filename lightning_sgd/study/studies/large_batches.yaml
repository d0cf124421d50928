# NovoGrad on the MLP with batches of 2,048.
config: ../workloads/mlp.yaml
overrides:
  data.batch_size: 2048
  trainer.max_steps: 81
  trainer.val_check_interval: 81
  lr_scheduler.num_steps: 81
methods:
  SGD:
    overrides:
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
    tune: {optimizer.lr: [0.1, 0.3, 1.0]}
  AdamW:
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  NovoGrad:
    control: AdamW
    overrides:
      optimizer: {class_path: NovoGrad, init_args: {weight_decay: 0.001}}
    tune: {optimizer.lr: [0.03, 0.1, 0.3]}
  SGD, loss × 1024: {like: SGD, control: SGD, overrides: &scaled {model.loss_scale: 1024}}
  NovoGrad, loss × 1024: {like: NovoGrad, control: NovoGrad, overrides: *scaled}
