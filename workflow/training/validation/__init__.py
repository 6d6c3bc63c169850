"""Keep the validation samples, and have the learners score them."""
