"""Training steps that learners run among themselves, and the transports that connect them."""
