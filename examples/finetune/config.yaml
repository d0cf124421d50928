# make finetune [TEXT=my_text.txt], or from the root of the repository:
# lightning-sgd fit --config examples/finetune/config.yaml [--data.path my_text.txt]
# lightning-sgd report runs/finetune

seed_everything: 0

model:
  class_path: examples.finetune.lora_lm.LoraLanguageModel
  init_args:
    pretrained: distilbert/distilgpt2
    lora_rank: 8
data:
  class_path: examples.finetune.lora_lm.TextData
  init_args:
    tokenizer: distilbert/distilgpt2
    batch_size: 4                   # per rank

optimizer:
  class_path: torch.optim.AdamW     # receives all parameters; the frozen ones cost nothing
  init_args:
    lr: 2.0e-3

trainer:
  max_steps: 120
  max_epochs: -1
  val_check_interval: 20
  check_val_every_n_epoch: null     # count the interval across epochs, for short texts
  num_sanity_val_steps: 0
  log_every_n_steps: 4
  accelerator: cpu
  devices: 2
  strategy:
    class_path: lightning_sgd.LocalSGDStrategy
    init_args:
      period: 4
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: finetune, version: ""}
  callbacks:
    - class_path: lightning_sgd.RankMonitor
    - class_path: lightning_sgd.TailIndexMonitor
    - class_path: lightning_sgd.CriticalBatchSizeMonitor
    - class_path: lightning_sgd.PrioritySampling
      init_args:
        score: loss_per_token
        warmup_epochs: 0            # 120 steps may be less than one epoch of your text
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/loss
        filename: best
