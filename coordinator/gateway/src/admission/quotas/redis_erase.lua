-- Counts a part of a tenant's keys, and removes them if ARGV[3] is 1. KEYS[1] leads to the server that has them; ARGV[1] is a cursor and ARGV[2]
-- their pattern. Returns the next cursor and their number.
local found = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', 1000)
if ARGV[3] == '1' then
  for _, key in ipairs(found[2]) do redis.call('DEL', key) end
end
return {found[1], #found[2]}
