"""Erases the texts of redacted accounts and transfers, by destroying the keys with which they are encrypted.

Problem
-------
The journal is a hash chain that replicas, archives and cold objects share, so no byte of it can change. The name of a
customer must nevertheless become unrecoverable from all of them.

Steps
-----
1. A leader *seals* every name, description, metadata, block reason and annotation before it logs them. Each account has
   a key (`sealing`), and so has each logged text of a transfer (`transfer_sealing`) and each change of annotations
   (`annotation_sealing`). A *key tree* derives them (`key_tree`).
2. The trees form the *key ring*, which is the file `keys` of each store and each archive (`key_ring`, `key_file`). It
   is never in a log or a journal. Replicas send it to each other (`engine.service.erasure.key_exchange`).
3. A store keeps texts sealed, and opens them for each read.
4. After a replica has saved a redaction, it removes the keys from their trees and from the file (`eraser`). A
   text of transfers goes after the last transfer that uses it is redacted (`text_uses`).
5. Merging two rings keeps every removal, so a removal reaches all groups, archives and standbys.

Invariant
---------
No outcome, journal block or hash depends on a key. A replica without a key applies the same records with the same
results, and shows the texts after the key has arrived.

After a crash
-------------
The store lists the redacted accounts and annotations, and the texts whose keys are not destroyed yet. A start repeats
step 4 for them.

Example
-------
Account A is named "Ann" in block 7, and redacted in block 90. Replica c is down. Replicas a and b destroy A's key after
saving block 90, and the next backup replaces the archive's ring. Block 7 and its hash are unchanged, but no remaining
key decrypts it. Replica c destroys its copy of the key as soon as it receives a peer's ring or block 90.
"""
