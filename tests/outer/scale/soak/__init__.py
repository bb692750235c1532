"""Three nodes under a steady load take steady disk and memory, and everything that the load wrote goes away after it.

The short variant has rounds of a few seconds and a log that is kept as long. It also has a history rule and a sink.
The long variant runs for an hour, with rounds of a minute and default limits. `--set rounds=COUNT` changes the number of rounds.
"""
