"""The time to the final loss of DDP when fine-tuning distilgpt2 on two hosts."""
