-- The wrk script for `service.py`. Its argument is the number of users and of orders.
--
-- Each thread has one connection, so a response can be checked against the thread's last request.

local count, at, expected = 0, 0, ""
local threads = {}
wrong, first = 0, ""

function setup(thread)
  threads[#threads + 1] = thread
end

function init(args)
  count = tonumber(args[1])
end

function request()
  at = at + 1
  local kind = at % 2 == 0 and "user" or "order"
  local number = at % count
  expected = string.format('{"is":"%s %d"}\n', kind, number)
  return wrk.format("GET", string.format("/%s/%d", kind, number))
end

function response(status, headers, body)
  if status ~= 200 or body ~= expected then
    wrong = wrong + 1
    first = first ~= "" and first or status .. " " .. body:sub(1, 200)
  end
end

function done(summary, latency, _)
  local errors = summary.errors
  local all_wrong = errors.connect + errors.read + errors.write + errors.timeout
  for _, thread in ipairs(threads) do
    all_wrong = all_wrong + thread:get("wrong")
    if thread:get("first") ~= "" then
      io.write("WRONG ", thread:get("first"), "\n")
    end
  end
  io.write(string.format("RESULT %d %d %d\n", summary.requests, all_wrong, latency.max / 1000))
end
