// Uses keys, a watch and sessions with npm's `consul`. test_libraries.py runs it.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const Consul = require("consul");

async function main() {
  const url = new URL(process.env.CONSUL_HTTP_ADDR);
  const consul = new Consul({
    host: url.hostname,
    port: url.port,
    secure: true,
    ca: readFileSync(process.env.CONSUL_CACERT),
    defaults: { token: process.env.CONSUL_HTTP_TOKEN },
  });
  const { kv, session } = consul;

  assert.equal(await kv.get("app/a"), undefined);
  assert.equal(await kv.set({ key: "app/a", value: "é", cas: 0 }), true);
  const { Value, ModifyIndex } = await kv.get("app/a");
  assert.equal(Value, "é");
  assert.equal(await kv.set({ key: "app/a", value: "2", cas: ModifyIndex }), true);
  assert.ok(!(await kv.set({ key: "app/a", value: "3", cas: ModifyIndex }))); // the library turns false into undefined
  assert.deepEqual(await kv.keys("app/"), ["app/a"]);
  await assert.rejects(kv.set("other", "1"), { statusCode: 403 });

  for (const options of [{ key: "app/a" }, { key: "app/", recurse: true }]) {
    const watch = consul.watch({ method: kv.get, options });
    await once(watch, "change");
    for (const value of "abcdefgh") {
      const [[found]] = await Promise.all([once(watch, "change"), kv.set("app/a", value)]);
      assert.equal([found].flat()[0].Value, value);
    }
    watch.end();
  }

  const create = async () => (await session.create({ ttl: "60s", lockdelay: "0s" })).ID;
  const [first, second] = [await create(), await create()];
  assert.equal(await kv.set({ key: "app/lock", value: "1", acquire: first }), true);
  assert.ok(!(await kv.set({ key: "app/lock", value: "2", acquire: second })));
  assert.equal((await session.renew(first))[0].ID, first);
  assert.equal((await session.get(first)).ID, first);
  assert.equal((await session.list()).length, 2);
  await session.destroy(first);
  assert.equal(await kv.set({ key: "app/lock", value: "2", acquire: second }), true);
  assert.equal(await kv.set({ key: "app/lock", value: "", release: second }), true);

  await kv.del({ key: "app/", recurse: true });
  assert.equal(await kv.get({ key: "app/", recurse: true }), undefined);
  console.log("done");
}

main();
