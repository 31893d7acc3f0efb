"""Detects ids under which two groups posted different transfers.

Problem
-------
A group refuses a different transfer under an id that it knows, but two transfers with no group in common both post
unless the cluster has `unique_ids`. Even then, ids from before that setting have no claims, and a restore can lose a
claim. In such a cluster, the leaders search for pairs afterwards.

Steps
-----
1. A leader reads the ids that its group decided and posted from the journal (`posted_ids`).
2. It looks them up in each other group, and compares the stored transfers (`worker`).
3. It lists the pairs in which both transfers are in effect (`findings`).

Invariant
---------
An id is looked up after its transfer was posted, so the group that posts the later transfer finds the earlier one.

After a crash
-------------
Nothing here is in the Raft log. Followers periodically copy the leader's findings and cursors, so a new leader repeats
a few seconds of lookups.

Example
-------
Groups 0 and 1 both post id 7. Group 0 looks it up first, and finds nothing. Group 1 looks it up a second later, finds
the transfer in group 0, and lists the pair.
"""
