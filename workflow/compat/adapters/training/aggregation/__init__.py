"""The released aggregators, as constructors of `ActorAggregator`, and their helpers."""
