import subprocess, time, json
from benchmarks.rig import *
def test_tmp(magpie, parameter):
  for n, p in eval(parameter("c", "[(8,64)]")):
    with started(messenger_cluster(magpie, n, p)) as cluster:
        time.sleep(6)
        perf = subprocess.Popen(f"perf record -F 999 -o /tmp/o/m{n}.data -p {pids(cluster)}".split(), stderr=subprocess.DEVNULL)
        t=time.monotonic(); c=cluster.cpu_s(); time.sleep(1); print("idle", cluster.cpu_s()-c)
        out = subprocess.run(messenger_command(magpie, cluster, "--users 4000 --online 1000 --duration 1s"), capture_output=True, text=True)
        perf.terminate(); perf.wait()
        print(out.stderr[-300:]); [print(json.dumps(it)[:230]) for it in json.loads(out.stdout)["phases"]]
