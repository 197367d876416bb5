"""Training as its user starts it: the request, the data, the job, and how well the model does.

What hosts and orchestrators do for it is in `p2pnet.rounds`, `p2pnet.vnode.training` and
`p2pnet.orchestrator.training`.

1. `fine_tuning` resolves a request to an adapter's settings. `recipe`, `task_recipe` and
   `batch_size` choose the defaults, and `adapter_plan` forecasts the job. By `continuation`, a
   community's small week begins with the released adapter.
2. `data` recognizes what the user has named, turns it into samples, and stores them on peers.
3. `jobs` starts a job that outlives its command, and `followed_jobs` shows its progress. `runs`
   starts one that the user's program feeds.
4. `loop` runs the epochs by a `strategy`: step by step through the `feeder`, or in rounds.
   `fact_check` decides whether a job on facts trains on, and `reward_check` whether GRPO has
   improved a model.
5. `evaluation` scores held-out data, and `tasks` the rows of a table. `quality` makes the data to
   rehearse, and compares two models' replies. `audit` replays commits.
"""
