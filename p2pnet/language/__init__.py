"""Language models: their checkpoints, text, generation, adapters and export.

A language model is an ordinary network, whose graph also names its tokenizer and chat template.
Clients turn text into tokens, and hosts compute on those, in `p2pnet.vnode`.

    import   checkpoints ─► models ─► import_export ─► a network
    chat     text ─► generation ─► on the hosts: vnode.decoding ─► kernels or language_layers
    train    data ─► text ─► on the trainers: objectives
    export   a commit ─► export ─► a directory, a GGUF file or a frozen network

**To follow an import**, begin with `p2pnet.api.model_import`.

1. `checkpoints` reads safetensors and GGUF, from a disk or the Hugging Face Hub. `from_scratch`
   starts with random weights instead.
2. `models` translates a config.json to a graph; begin with `families`.
3. `import_fit` fits it into the swarm's memory, and `import_export` converts its weights to states.

**To follow a chat**, begin with `generation.generator`, the client's side of prefill and decode.
`text` applies the chat template and the tokenizer, and parses reasoning and tool calls. `feedback`
keeps the replies that members correct, as data for a later job.

**For a fine-tuning job**, `p2pnet.training` uses these:

1. `adapters` makes a LoRA adapter of a model, which is a network of its own. `module_paths` has
   the names by which users choose its target modules.
2. `data` parses a *row* of a file into a *record*, such as a conversation, and tokenizes it into
   *samples*: `rows`, `records`, `samples`.
3. `objectives` has DPO, GRPO with its rewards, and rehearsal.
4. `export` merges the adapter into its base: `checkpoint_writer` for files, and `frozen_network`
   for a release.
"""
