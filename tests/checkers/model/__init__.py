"""The model checker explores every interleaving of the code in `paxoskv.paxos`, within bounds."""
