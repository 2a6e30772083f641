// Uses the gateways with the Node client. After each line on stdin, one more round of checks runs.
const assert = require("node:assert");
const { once } = require("node:events");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3, EtcdLockFailedError, isRecoverableError } = require("etcd3");
const { ConstantBackoff, handleWhen, noop, retry } = require("cockatiel");

async function main() {
  // By default the client avoids a failed host for five seconds, and the second gateway is killed sooner than that.
  const global = retry(handleWhen(isRecoverableError), { maxAttempts: 200, backoff: new ConstantBackoff(100) });
  const client = new Etcd3({ hosts: process.argv[2].split(","), faultHandling: { global, host: () => noop } });
  const seen = [];
  const watcher = await client.watch().key("counter").create();
  watcher.on("put", (kv) => seen.push(Number(kv.value)));
  const lease = client.lease(30);
  lease.on("lost", assert.ifError);
  await lease.put("service").value("up");
  const lock = await client.lock("mutex").ttl(30).acquire();
  const first = client.election("office").campaign("first");
  await once(first, "elected");
  console.log("ready");

  let total = 0;
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const increment = async (tx) => tx.put("counter").value((await tx.get("counter").number()) + 1);
    await Promise.all([1, 2, 3].map(() => client.stm({ retries: 20 }).transact(increment)));
    total += 3;
    assert.equal(await client.get("counter").number(), total);
    assert.equal(await client.get("service"), "up");
    const observer = await client.election("office").observe();
    assert.equal(observer.leader(), "first");
    await observer.cancel();
    await assert.rejects(client.lock("mutex").acquire(), EtcdLockFailedError);
    while (!seen.includes(total)) await sleep(50);
    console.log(`passed ${line}`);
  }

  assert.deepEqual(seen, [1, 2, 3, 4, 5, 6]);
  await watcher.cancel();
  await lock.release();
  await client.lock("mutex").do(() => lease.revoke());
  assert.equal(await client.get("service"), null);
  await Promise.all([once(client.election("office").campaign("second"), "elected"), first.resign()]);
  console.log("finished");
  process.exit(0);
}

main();
