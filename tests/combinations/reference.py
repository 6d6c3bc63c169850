"""What a model of fields should predict, computed in NumPy from its checkpoint's weights."""

import numpy as np
from safetensors.numpy import load_file

SPEED = 0.5  # of the unseen simulation


class Reference:
    """The expected predictions of a run's model on the outputs of an unseen simulation.

    The loaded `model` supplies the scale. With `predict_change` it also supplies single steps.

    Attributes:
        frames: The true fields, (outputs, 2, *cells).
        inputs: The input for each frame that has enough earlier ones.
        mesh: The positions and edges, if there are any.
    """

    def __init__(self, features, run, model, outputs):
        self._features = features
        self._model = model
        self.mesh = {}
        if features.kind == "mesh":
            first = outputs[0]["particles"]
            self.mesh["positions"] = first["mesh"]["position"].T.astype("f4")
            self.mesh["edges"] = np.array([*first["mesh_edges"].values()])
            outputs = [output["particles"]["mesh"] for output in outputs]
        self.frames = np.array([[output["u"], output["v"]] for output in outputs])
        self.given = outputs[0]["k"][None]
        self._times = range(features.history, len(outputs))
        self.inputs = np.array([self.input_after(self.frames[:t]) for t in self._times])
        summary = run.summary
        step = summary["best"]["step"] if features.keep_best else summary["training_steps"]
        file = "average.safetensors" if features.ema else "weights.safetensors"
        self._weights = load_file(run.folder / f"checkpoints/step-{step:06}" / file)

    def input_after(self, frames):
        """Return the input that predicts the frame after these."""
        features = self._features
        channels = [*frames[-features.history :]]
        if features.given:
            channels.append(self.given)
        values = {"speed": SPEED, "time": len(frames)}
        channels += [np.full_like(self.given, values[name]) for name in features.parameters]
        return np.concatenate(channels)

    def batch(self, inputs):
        meshes = {name: np.repeat(a[None], len(inputs), axis=0) for name, a in self.mesh.items()}
        return {"input": inputs, **meshes}

    def predict(self, inputs):
        model, weights = self._model, self._weights
        if self._features.predict_change:
            return model.predict(self.batch(inputs))["target"].astype("f8")
        mean, std = model.normaliser.scale("input", inputs, model.moments)
        x = np.nan_to_num((inputs - mean) / std)
        pairs = np.moveaxis(np.concatenate([x, np.roll(x, 1, -1)], axis=1), 1, -1)
        hidden = np.tanh(pairs @ weights["hidden.weight"].T + weights["hidden.bias"])
        output = np.moveaxis(hidden @ weights["output.weight"].T + weights["output.bias"], -1, 1)
        end = 2 * self._features.history
        is_invalid = np.isnan(inputs[:, end - 2 : end])
        return np.where(is_invalid, np.nan, output * std[:2] + mean[:2])

    def rollout(self):
        """Return the frames that follow the first input."""
        history = self._features.history
        frames = [*self.frames[:history]]
        for _ in self._times:
            frames.append(self.predict(self.input_after(frames)[None])[0])
        return np.array(frames[history:])


def vrmse(guess, truth):
    cells = tuple(range(2, truth.ndim))
    errors = np.sqrt(np.nanmean((guess - truth) ** 2, axis=cells))
    return np.mean(errors / np.nanstd(truth.astype("f8"), axis=cells))


def assert_close(found, expected, tolerance):
    """Compare arrays (samples, channels, ...) in units of each channel's standard deviation."""
    found = np.asarray(found, "f8")
    assert found.shape == expected.shape
    np.testing.assert_array_equal(np.isnan(found), np.isnan(expected))
    spread = np.nanstd(expected, axis=(0, *range(2, found.ndim)), keepdims=True)
    assert np.nanmax(abs(found - expected) / spread) < tolerance
