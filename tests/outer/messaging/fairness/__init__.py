"""One user hurts nobody else: the example messenger with small shared limits, and a member who takes all that she can.

The others lose nothing and are refused nothing, and `ctl top` names her. A quiet phase precedes each of her acts. The others' PUBACK p99 should at most
double, which is printed but not checked, because it needs an idle machine. The suite needs the example's packages.
"""
