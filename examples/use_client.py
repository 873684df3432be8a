import paramserver as ps

with ps.LocalCluster(workers=2) as cluster, ps.Client(cluster.address) as client:  # or ps.Client("host:50051")
    job = client.submit("examples/endless.toml")
    for update in client.watch(job):
        if update.step >= 500:
            break
    theta, version = client.pull(job)  # the job is still training
    client.stop(job)
print(theta["w"].round(2), theta["b"].round(2))  # [2.] [1.]
