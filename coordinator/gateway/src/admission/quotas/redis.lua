-- Counts a request towards the quotas of its tenant, its user and its key, as one step. Each of them has three keys: the requests and the
-- tokens of the last minute, and the requests that run. ARGV: what to do, the request's id, when it is forgotten if nothing more is heard of
-- it (milliseconds from now), and then
--   admit: for each of them the limits of requests, tokens and running requests, -1 for none. Returns {0} and for each of them the requests
--          and the tokens of the last minute, or {the number of the exceeded limit, the milliseconds until another request fits}.
--   spend: tokens to add, whether the request has ended, and requests to add that were admitted without Redis.
local SLOT, SLOTS = 250, 240
local time = redis.call('TIME')
local ms = time[1] * 1000 + math.floor(time[2] / 1000)
local now = math.floor(ms / SLOT)
local action, request, life = ARGV[1], ARGV[2], tonumber(ARGV[3])

-- Forgets what is older than a minute. Returns the rest, and the oldest slot that may have some of it.
local function window(key)
  local total = tonumber(redis.call('HGET', key, 'total') or 0)
  local first = tonumber(redis.call('HGET', key, 'first') or now)
  local oldest = now - SLOTS
  if first < oldest then
    for slot = first, oldest - 1 do
      local used = redis.call('HGET', key, slot)
      if used then
        total = total - used
        redis.call('HDEL', key, slot)
      end
    end
    first = oldest
    redis.call('HSET', key, 'first', first, 'total', total)
  end
  return total, first
end

local function add(key, amount)
  if amount == 0 then return end
  window(key)
  redis.call('HSETNX', key, 'first', now)
  redis.call('HINCRBY', key, now, amount)
  redis.call('HINCRBY', key, 'total', amount)
  redis.call('PEXPIRE', key, (SLOTS + 2) * SLOT)
end

-- Returns the milliseconds until less than the limit counts.
local function free_in(key, total, first, limit)
  for slot = first, now do
    total = total - (redis.call('HGET', key, slot) or 0)
    if total < limit then return (slot + SLOTS + 1) * SLOT - ms end
  end
  return SLOTS * SLOT
end

if action == 'spend' then
  for i = 1, #KEYS, 3 do
    add(KEYS[i], tonumber(ARGV[6]))
    add(KEYS[i + 1], tonumber(ARGV[4]))
    if ARGV[5] == '1' then
      redis.call('ZREM', KEYS[i + 2], request)
    else
      redis.call('ZADD', KEYS[i + 2], 'XX', ms + life, request)
      redis.call('PEXPIRE', KEYS[i + 2], life)
    end
  end
  return {}
end

local used = {0}
for i = 1, #KEYS, 3 do
  for window_of = 0, 1 do
    local key, limit = KEYS[i + window_of], tonumber(ARGV[3 + i + window_of])
    local total, first = window(key)
    if limit >= 0 and total >= limit then return {i + window_of, free_in(key, total, first, limit)} end
    used[#used + 1] = total + 1 - window_of
  end
  local limit = tonumber(ARGV[5 + i])
  redis.call('ZREMRANGEBYSCORE', KEYS[i + 2], '-inf', ms)
  if limit >= 0 and redis.call('ZCARD', KEYS[i + 2]) >= limit then return {i + 2, 1000} end
end
for i = 1, #KEYS, 3 do
  add(KEYS[i], 1)
  redis.call('ZADD', KEYS[i + 2], ms + life, request)
  redis.call('PEXPIRE', KEYS[i + 2], life)
end
return used
