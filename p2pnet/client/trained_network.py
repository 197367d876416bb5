"""The training methods of `AsyncNetwork`."""

from p2pnet.client.open_network import OpenNetwork, to_trainer
from p2pnet.client.training.trainer import NetworkTrainer


class TrainedNetwork(OpenNetwork):
    """Delegates to `NetworkTrainer`."""

    train = to_trainer(lambda trainer: trainer, NetworkTrainer.train)
    begin_job = to_trainer(lambda trainer: trainer, NetworkTrainer.begin_job)
    job = to_trainer(lambda trainer: trainer, NetworkTrainer.job)
    stop_job = to_trainer(lambda trainer: trainer, NetworkTrainer.stop_job)
    audit = to_trainer(lambda trainer: trainer, NetworkTrainer.audit)
    train_step = to_trainer(lambda trainer: trainer, NetworkTrainer.train_step)
    backward = to_trainer(lambda trainer: trainer, NetworkTrainer.backward)
    backward_parts = to_trainer(lambda trainer: trainer, NetworkTrainer.backward_parts)
