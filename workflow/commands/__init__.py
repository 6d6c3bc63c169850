"""What users call: the commands, and the functions of `billow` behind them."""
