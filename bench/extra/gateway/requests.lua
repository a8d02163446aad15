-- The requests of wrk. The arguments are the method, the query, the number of keys, and the bytes
-- of a value. Each value differs from the last, because Consul skips a write of an equal one.

local method, query, keys, format
local sent = 0

function init(args)
  method, query, keys, format = args[1], args[2], tonumber(args[3]), "%0" .. args[4] - 1 .. "d\n"
end

function request()
  sent = sent + 1
  local body = method == "PUT" and format:format(sent) or nil
  return wrk.format(method, "/v1/kv/keys/" .. math.random(keys) .. query, nil, body)
end

function done(summary)
  local e = summary.errors
  print(summary.requests, summary.duration, e.connect + e.read + e.write + e.status + e.timeout)
end
