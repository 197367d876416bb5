"""A job's data: from what the user names to the samples that peers store.

1. `intake` recognizes whatever a program passes. A whole dataset becomes a `TrainingData`, which
   the commands make directly from their references. The other kinds are in `training.epochs`.
2. `opened_data`, the base of `TrainingData`, opens the files or finds the dataset.
3. `network_data` matches its columns and classes with those of one network.
4. `training_data` has `TrainingData`, which converts it to that network's samples, and stores those
   on peers. `language_samples` tokenizes for it.
"""
