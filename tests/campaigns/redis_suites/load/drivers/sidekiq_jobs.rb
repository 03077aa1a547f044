# A worker or a producer of Sidekiq. `__init__.py` explains the environment.
require "sidekiq"
require "sidekiq/api"

ENV["REDIS_URL"] = "redis://127.0.0.1:#{ENV.fetch("PORT")}"
Redis.silence_deprecations = true # Debian's Sidekiq is older than its redis-rb
JOURNAL = File.open(ENV.fetch("JOURNAL"), "a")

def record(event, detail = "")
  JOURNAL.syswrite("#{event} #{detail.to_s.tr("\n", " ")}\n")
end

class Job
  include Sidekiq::Worker

  def perform(number)
    record("ran", number)
  end
end

def produce
  # When a job dies, Sidekiq deletes those that have been dead for six months.
  Sidekiq::DeadSet.new.kill(Sidekiq.dump_json("class" => "Job", "args" => [], "jid" => "dead"))
  lines = Queue.new(File.readlines(ENV.fetch("JOBS"))).close
  senders = Array.new(Integer(ENV.fetch("SENDERS"))) do
    Thread.new do
      while (line = lines.pop)
        number, delay_s = line.split.map(&:to_i)
        delay_s.zero? ? Job.perform_async(number) : Job.perform_in(delay_s, number)
        record("added", number)
      end
    end
  end
  senders.each(&:join)
end

Sidekiq.configure_server do |config|
  config.logger.level = Logger::WARN
  config.error_handlers << ->(error, _context) { record("error", error.inspect) }
  config.on(:startup) { record("ready") }
end

produce if ENV.fetch("ROLE") == "producer"
