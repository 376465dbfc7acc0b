#!/bin/bash
# Runs the libraries that docs/reference/stateful-services.md lists as working: `PULSAR=PROGRAM kv-clients.sh DIR1 DIR2 DIR3`. They run on a node that is not
# the owner. `tests/fetch.sh kv-clients target/tools` gets them.
# needs: python3 node
# with a network
set -euo pipefail
clients=${KV_CLIENTS:-$(realpath "$(dirname "$0")/../../target/tools/kv-clients")}
cluster=$(dirname "$1")
client() { "$PULSAR" dev --dir "$cluster" exec 2 -- env PYTHONPATH="$clients/python" NODE_PATH="$clients/node_modules" STORE=redis://localhost:7379 "$@"; }
"$PULSAR" dev --dir "$cluster" on 1 kv add clients --listen 7379 --no-password --on n1

client python3 -B - <<'END'
import os, django, flask, flask_session, limits, limits.storage, limits.strategies, redis
from django.conf import settings
url = os.environ['STORE']

store = redis.Redis.from_url(url)
with store.lock('lock', timeout=30) as lock:
    assert lock.extend(1) and not store.lock('lock').acquire(blocking=False)
assert not store.exists('lock')
print('redis-py: Lock')

settings.configure(SECRET_KEY='test', CACHES={
    'default': {'BACKEND': 'django.core.cache.backends.redis.RedisCache', 'LOCATION': url + '/1'},
    'other': {'BACKEND': 'django_redis.cache.RedisCache', 'LOCATION': url + '/2'}})
django.setup()
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
for cache in caches['default'], caches['other']:
    cache.set_many({'a': 1, 'b': [2]}, 60)
    assert cache.incr('a') == 2 and not cache.add('a', 5) and cache.touch('a', 9)
    assert cache.get_many(['a', 'b', 'c']) == {'a': 2, 'b': [2]}
assert caches['other'].delete_pattern('*') == 2
session = SessionStore(); session['n'] = 1; session.save()
assert SessionStore(session.session_key)['n'] == 1
print('Django: cache and sessions, django-redis')

app = flask.Flask('test'); app.config.update(SESSION_TYPE='redis', SESSION_REDIS=store); flask_session.Session(app)
@app.route('/')
def visit():
    flask.session['n'] = flask.session.get('n', 0) + 1
    return str(flask.session['n'])
browser = app.test_client()
assert [browser.get('/').text for _ in range(2)] == ['1', '2'] and store.keys('session:*')
print('Flask-Session')

for strategy in limits.strategies.FixedWindowRateLimiter, limits.strategies.MovingWindowRateLimiter:
    limiter = strategy(limits.storage.storage_from_string(url))
    assert [limiter.hit(limits.parse('2/hour'), strategy.__name__) for _ in range(3)] == [True, True, False]
print('limits')
END

client node - <<'END'
const assert = require('assert'), url = process.env.STORE;
(async () => {
    const store = await require('redis').createClient({ socket: { host: '::1', port: Number(new URL(url).port) } }).connect();
    assert.deepEqual(await store.multi().set('n', 1).incr('n').exec(), ['OK', 2]);
    console.log('node-redis, over IPv6');

    const sessions = new (require('connect-redis').RedisStore)({ client: store });
    await sessions.set('one', { cookie: {}, n: 1 });
    assert.equal((await sessions.get('one')).n, 1);
    assert.equal(await sessions.length(), 1);
    console.log('connect-redis');

    const other = new (require('ioredis'))(url);
    assert.deepEqual(await other.pipeline().incr('n').get('n').exec(), [[null, 3], [null, '3']]);
    console.log('ioredis');

    const limiter = new (require('rate-limiter-flexible').RateLimiterRedis)({ storeClient: other, points: 2, duration: 600 });
    await limiter.consume('user', 2);
    await assert.rejects(limiter.consume('user'), refusal => refusal.consumedPoints == 3);
    console.log('rate-limiter-flexible');

    const locks = new (require('redlock'))([other], { retryCount: 0 }), lock = await locks.lock('red', 30000);
    await assert.rejects(locks.lock('red', 30000));
    await (await lock.extend(30000)).unlock();
    assert.equal(await other.exists('red'), 0);
    console.log('redlock');
    process.exit(0);
})().catch(error => { console.error(error); process.exit(1); });
END
