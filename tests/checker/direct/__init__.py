"""The scenarios of other modes, with placement keys and with clients that bypass the routers."""
