# The jobs of sidekiq.rb. They record their runs in a file, so that the record does not depend on the nodes.

require 'sidekiq'

# Debian's redis-rb is newer than its Sidekiq, and would warn at each job.
Redis.silence_deprecations = true

RUNS = File.join(ENV.fetch('SIDEKIQ_FOLDER'), 'runs')
RELEASED = File.join(ENV.fetch('SIDEKIQ_FOLDER'), 'released')

# Without SENTINELS, Sidekiq takes its node from REDIS_URL.
if ENV.key?('SENTINELS')
  sentinels = ENV.fetch('SENTINELS').split.map { |port| { host: '127.0.0.1', port: port.to_i } }
  Sidekiq.configure_server { |config| config.redis = { url: 'redis://mymaster/0', sentinels: sentinels } }
end

# The runs of one kind of job so far, each as [number, time, port of the process's node].
def runs(kind)
  lines = File.readlines(RUNS).select { |line| line.start_with?("#{kind} ") && line.end_with?("\n") }
  lines.map(&:split).map { |_, number, time, port| [number.to_i, time.to_f, port.to_i] }
end

class Plain
  include Sidekiq::Job

  def perform(kind, number)
    # A connection of the pool learns its port from Sentinel only when it is first used.
    port = Sidekiq.redis { |redis| redis.tap(&:ping).connection[:port] }
    File.write(RUNS, "#{kind} #{number} #{Time.now.to_f} #{port}\n", mode: 'a')
  end
end

class FailsOnce < Plain
  def perform(kind, number)
    super
    raise 'not yet' if runs(kind).map(&:first).count(number) == 1
  end
end

class Hopeless < Plain
  sidekiq_options retry: 0

  def perform(kind, number)
    super
    raise 'never'
  end
end

# Keeps its thread busy until the suite releases it.
class Held < Plain
  def perform(kind, number)
    super
    sleep 0.05 until File.exist?(RELEASED)
  end
end
