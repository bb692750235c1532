"""A differential test: Mosquitto, one node and three nodes play the same conversations, and each client must see the same. It needs Mosquitto.

The seed is 1 unless `--set` changes it. A random conversation that differs is shortened, and printed with what each client saw.
That text can be replayed, and stored in `found.txt`:

    pytest tests/outer -k compare --set seed=7 --set seconds=3600
    pytest tests/outer/protocol/compare -k stored --set file=FILE --set times=50

`view.py` has what the standard leaves open, `play.py` the faults of Mosquitto, and `known.py` our faults that are not fixed yet.
"""
