"""Language models: importing, chatting, fine-tuning and exporting.

A language model is an ordinary network, whose graph also names its tokenizer and chat template.
Clients turn text into tokens, and hosts compute on those. Users come in by `commands`, the HTTP
`api`, or the Python methods of `model_import` and `client`. The core comes in by `p2pnet.wiring`.

    import   checkpoints ─► models ─► import_export ─► a network
    chat     text ─► generation ─► on the hosts: inference ─► kernels or layers
    train    data ─► text ─► on the trainers: objectives, layers
    export   a commit ─► export ─► a directory, a GGUF file or a frozen network

**To follow an import**, begin with `model_import`.

1. `checkpoints` reads safetensors and GGUF, from a disk or the Hugging Face Hub. `from_scratch`
   starts with random weights instead.
2. `models` translates a config.json to a graph; begin with `families`.
3. `import_fit` fits it into the swarm's memory, and `import_export` converts its weights to states.

**To follow a chat**, begin with `generation.generator`.

1. `text` applies the chat template and the tokenizer, and parses reasoning and tool calls.
2. `generation` is the client's side of prefill and decode, and `inference` is the host's.
3. `layers` has the layers in torch, for any device. `kernels` has compiled code for CPUs.

`tasks` asks for a reply to each row of a table. `feedback` keeps the replies that members correct,
as data for a later job.

**To follow a fine-tuning job**, begin in the core, with `p2pnet.training.fine_tuning`.

1. `adapters` makes a LoRA adapter of a model, which is a network of its own.
2. `training_data` is the core's entry to `data`. There, a *row* of a file is parsed into a
   *record*, such as a conversation, and tokenized into *samples*: `rows`, `records`, `samples`.
3. `objectives` has DPO, GRPO and rehearsal. The rounds are in `p2pnet.rounds`.
4. `quality` makes the data to rehearse, and compares the result with the model before it.
5. `export` merges the adapter into its base: `checkpoint_writer` for files, and `frozen_network`
   for a release.
"""
