"""``paxoskv playground``: a page on which a learner is the network of one Paxos instance.

The page knows nothing of Paxos. It sends the list of moves, and draws what the server finds when it
replays them on the algorithm in :mod:`paxoskv.paxos`. Read in this order:

- :mod:`.network`: two proposers, three acceptors, the messages between them, and the moves
- :mod:`.rules`: the five rules that a learner may break
- :mod:`.sentences`: the sentence that explains a move
- :mod:`.lessons`: the lessons, and a schedule that exploits each broken rule
- :mod:`.compare`: whether moves still follow a lesson, and where a broken rule makes a difference
- :mod:`.view`: from the text of a URL to all that the page shows
- :mod:`.server`: HTTP; the page itself is in ``static/``
"""
