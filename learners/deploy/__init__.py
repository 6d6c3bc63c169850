"""Making a trained model cheap to run: ONNX export, quantization and compression."""
