"""One slow node does not harm the clients of the others, and a short stall closes no idle client.

One node has a slow or hung disk, a bad link or too little CPU, behind the HAProxy configuration of `deploy/compose`. Further tests cover
stalls of the whole cluster, admission and elections under latency, and false alarms. Failures, losses, closed connections, wills and
alarms are checked. Latencies are only reported, in a table at the end. All link times are round trips.

It needs root, `ip`, `nft`, TUN and loop devices, and HAProxy. Each test takes about a minute, and the suite half an hour.
"""
