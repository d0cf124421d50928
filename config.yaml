# lightning.pytorch==2.6.6
seed_everything: 0
param_groups: null
decay_norms_and_biases: true
trainer:
  accelerator: cpu
  strategy: auto
  devices: 1
  num_nodes: 1
  precision: null
  logger: false
  callbacks: null
  fast_dev_run: false
  max_epochs: null
  min_epochs: null
  max_steps: 400
  min_steps: null
  max_time: null
  limit_train_batches: null
  limit_val_batches: 0
  limit_test_batches: null
  limit_predict_batches: null
  overfit_batches: 0.0
  val_check_interval: 100
  check_val_every_n_epoch: null
  num_sanity_val_steps: 0
  log_every_n_steps: null
  enable_checkpointing: false
  enable_progress_bar: false
  enable_model_summary: false
  accumulate_grad_batches: 1
  gradient_clip_val: null
  gradient_clip_algorithm: null
  deterministic: null
  benchmark: null
  inference_mode: true
  use_distributed_sampler: true
  profiler: null
  detect_anomaly: false
  barebones: false
  plugins: null
  sync_batchnorm: false
  reload_dataloaders_every_n_epochs: 0
  default_root_dir: null
  enable_autolog_hparams: true
  model_registry: null
model:
  class_path: lightning_sgd.study.models.MLP
  init_args:
    hidden_sizes:
    - 256
    loss_scale: 1.0
data:
  class_path: lightning_sgd.study.data.IDXDataModule
  init_args:
    folder: /usr/share/datasets/fashion-mnist
    batch_size: 128
    num_val: 5000
    partition_skew: null
test_after_fit: false
save_random_states: true
predictions: predictions.csv
use: null
optimizer:
  class_path: torch.optim.AdamW
  init_args:
    lr: 0.001
    betas:
    - 0.9
    - 0.999
    eps: 1.0e-08
    weight_decay: 0.01
    amsgrad: false
    maximize: false
    foreach: null
    capturable: false
    differentiable: false
    fused: true
lr_scheduler:
  class_path: lightning_sgd.study.models.WarmupCosine
  init_args:
    num_steps: 2000
    warmup: 0.05
ckpt_path: null
weights_only: null
