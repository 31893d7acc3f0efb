"""Stopped clusters that earlier releases wrote, with the responses that those releases gave. Never regenerate them.

========  ================  ==============  =============  ==========================================================
commit    data folder       responses       requests       contents
========  ================  ==============  =============  ==========================================================
ce02de2   `folder.tar.xz`   `answers.json`  `requests.py`  two groups
6013257c  `second.tar.xz`   `second.json`   `second.py`    three groups, a split account, a closed day, an archive
351d2de2  `third.tar.xz`    `third.json`    `third.py`     two groups, a split account, names, limits, an archive
59b1e38d  `fourth.tar.xz`   `fourth.json`   `fourth.py`    two groups, metadata, id claims, cold history, an archive
de45fffd  `fifth.tar.xz`    `fifth.json`    `fifth.py`     two groups, controls, renames, split fee legs, an archive
e1690eda  `sixth.tar.xz`    `sixth.json`    `sixth.py`     two groups, keys, packs, routed chains, an archive
66cfdb39  `seventh.tar.xz`  `seventh.json`  `seventh.py`   three groups, owners, annotations, pins, an archive
221b8354  `eighth.tar.xz`   `eighth.json`   `eighth.py`    two groups, roles, conditions, chart, lock, an archive
f18ea56e  `ninth.tar.xz`    `ninth.json`    `ninth.py`     two groups, whole payments, encrypted texts, an archive
========  ================  ==============  =============  ==========================================================

`input_files.py` describes the recorded input files for the import, `match` and payrolls.
"""
