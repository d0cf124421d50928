"""int2 and int1 in NumPy."""

import numpy as np

_DIGITS = np.arange(64)[:, None] // [1, 4, 16] % 4
HADAMARD = (-1.0) ** (_DIGITS[:, None] == _DIGITS).sum(axis=2) / 8
THRESHOLDS = {"int2": [-1, 0, 1], "int1": [0]}
LEVELS = {"int2": [-1.5, -0.5, 0.5, 1.5], "int1": [-1, 1]}


def rotated(vector):
    """Pad to whole blocks, and rotate."""
    return (np.pad(vector, (0, -len(vector) % 256)).reshape(-1, 64) @ HADAMARD).ravel()


def rounded(vector, kind):
    result = []
    for block in vector.reshape(-1, 256):
        fraction, exponent = np.frexp(np.sqrt(np.mean(block**2)))
        rms = np.ldexp(np.rint(256 * fraction) / 256, exponent)  # as bfloat16
        result.append(rms * np.take(LEVELS[kind], np.digitize(block / rms, THRESHOLDS[kind])))
    return np.concatenate(result)


class Exchange:
    """Averages the rows of a matrix, with error feedback on the way there and back."""

    def __init__(self, kind):
        self.kind, self.errors = kind, {}

    def send(self, sender, vector):
        vector = vector + self.errors.get(sender, 0)
        sent = rounded(vector, self.kind)
        self.errors[sender] = vector - sent
        return sent

    def __call__(self, moves):
        """Return the mean, and the fraction of the rows that was sent at once."""
        if self.kind is None:
            return moves.mean(axis=0), 1.0
        given = np.stack([rotated(each) for each in moves])
        sent = np.stack([self.send(rank, each) for rank, each in enumerate(given)])
        mean = rotated(self.send("back", sent.mean(axis=0)))[: moves.shape[1]]
        return mean, (given * sent).sum() / (given**2).sum()
