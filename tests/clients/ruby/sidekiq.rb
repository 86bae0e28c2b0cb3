# Sidekiq with its default settings on three nodes, of which one is killed while jobs are added and run.
#
# Two processes share the queues, each at a node that survives. A third finds the victim through Sentinel, and has a queue of its
# own. All its threads are busy at the kill, as Sidekiq fetches by BRPOP and so loses a job that is on its way from a dying node.
# Hence every job must run exactly as often as on one Redis. Most of the time goes to Sidekiq's own delay before a retry.

require 'fileutils'
require 'tmpdir'
require_relative 'check'

PORTS = ENV.fetch('PORTS').split.map(&:to_i)
SURVIVORS = PORTS - [Integer(ENV.fetch('VICTIM_PORT'))]
FOLDER = ENV['SIDEKIQ_FOLDER'] = Dir.mktmpdir
ENV['REDIS_URL'] = "redis://127.0.0.1:#{SURVIVORS[0]}/0"

require 'sidekiq/api'
require_relative 'sidekiq_jobs'

THREADS = Sidekiq.options.fetch(:concurrency)
BACKLOG = 300
STREAM = 1500
LATER = 20
DELAY_SECONDS = 10
FAILING = 10

# The name of a queue whose primary is the node on this port.
def queue_at(port)
  Sidekiq.redis do |redis|
    ranges = redis.call('cluster', 'partitions').flat_map do |_, slots, _, (primary, *)|
      primary.each_slice(2).to_h.fetch('port') == port ? slots.each_slice(2).to_a : []
    end
    (0..1000).map { |n| "mail#{n}" }.find do |name|
      slot = redis.call('cluster', 'keyslot', "queue:#{name}")
      ranges.any? { |first, last| slot.between?(first, last) }
    end
  end or raise "no queue has its primary at #{port}"
end

# Whichever node has the default queue, the kill takes a queue's primary.
QUEUES = ['default', *PORTS.map { |port| queue_at(port) }]
$processes = []

def start(queues, environment)
  log = File.join(FOLDER, "#{$processes.size}.log")
  command = ['sidekiq', '-r', File.join(__dir__, 'sidekiq_jobs.rb'), *queues.flat_map { |name| ['-q', name] }]
  $processes << spawn(environment, *command, %i[out err] => log)
end

def add(kind, number) = Plain.set(queue: QUEUES[number % QUEUES.size]).perform_async(kind, number)

def stats(*names) = Sidekiq::Stats.new.then { |stats| names.map { |name| stats.public_send(name) } }

# The numbers that have not run as often as they should, with how often they have.
def miscounted(kind, count, times = 1)
  tally = runs(kind).map(&:first).tally
  ((0...count).to_a | tally.keys).to_h { |number| [number, tally.fetch(number, 0)] }.reject { |_, ran| ran == times }
end

# The nodes at which these jobs have run.
def ports_of(kind) = runs(kind).map(&:last).uniq

def await_runs(kind, count)
  await { runs(kind).size >= count }
rescue RuntimeError
  raise "only #{runs(kind).size} of #{count} runs of #{kind}"
end

def jobs_wait_for_a_process
  ids = Array.new(BACKLOG) { |number| add('backlog', number) }
  sizes = QUEUES.to_h { |name| [name, BACKLOG / QUEUES.size] }
  check 'sizes of the queues', sizes, Sidekiq::Queue.all.to_h { |queue| [queue.name, queue.size] }
  check 'sizes in Stats', [sizes, BACKLOG, 0, 0], stats(:queues, :enqueued, :processed, :processes_size)
  check 'jobs in the queues', ids.sort, Sidekiq::Queue.all.flat_map { |queue| queue.map(&:jid) }.sort
  check 'a queue has a latency', true, Sidekiq::Queue.new.latency.positive?
  cancelled = Plain.perform_async('cancelled', 0)
  check 'a queued job is deleted', true, Sidekiq::Queue.new.find_job(cancelled).delete
end

def processes_start
  SURVIVORS.each { |port| start(QUEUES, 'REDIS_URL' => "redis://127.0.0.1:#{port}/0") }
  start(['own'], 'SENTINELS' => PORTS.join(' '))
  Sidekiq::Client.push_bulk('class' => Held, 'queue' => 'own', 'args' => Array.new(THREADS) { |number| ['held', number] })
  await_runs('backlog', BACKLOG)
  await_runs('held', THREADS)
  check 'the node that Sentinel has named', PORTS - SURVIVORS, ports_of('held')
  # Processes report every five seconds.
  await { stats(:processed, :processes_size, :workers_size) == [BACKLOG, 3, THREADS] }
  listed = Sidekiq::ProcessSet.new.to_h { |process| [process['pid'], [process['queues'], process['busy']]] }
  check 'ProcessSet', $processes.zip([[QUEUES, 0], [QUEUES, 0], [['own'], THREADS]]).to_h, listed
  check 'WorkSet', ['own'] * THREADS, Sidekiq::WorkSet.new.map { |_, _, work| work['queue'] }
end

# Returns the time before which no scheduled job may run.
def jobs_are_put_off
  FAILING.times { |number| FailsOnce.perform_async('failing', number) }
  Hopeless.perform_async('hopeless', 0)
  await { stats(:retry_size, :dead_size) == [FAILING, 1] }
  check 'RetrySet', ['not yet'] * FAILING, Sidekiq::RetrySet.new.map { |job| job['error_message'] }
  due = Time.now.to_f + DELAY_SECONDS
  ids = Array.new(LATER) { |number| Plain.perform_at(due, 'later', number) }
  check 'ScheduledSet', ids.sort, Sidekiq::ScheduledSet.new.map(&:jid).sort
  due
end

# A producer does the killing, as another thread might get its turn only after the last job.
def produce(first)
  first.step(STREAM - 1, 3) do |number|
    if number == STREAM / 2
      await_runs('stream', STREAM / 10)
      Process.kill('KILL', Integer(ENV.fetch('VICTIM_PID')))
    end
    add('stream', number)
  end
end

def a_node_dies_under_load
  Array.new(3) { |first| Thread.new { produce(first) } }.each(&:join)
  await_runs('stream', STREAM)
end

def the_process_at_that_node_goes_on
  FileUtils.touch(RELEASED)
  THREADS.times { |number| Plain.set(queue: 'own').perform_async('afterwards', number) }
  await_runs('afterwards', THREADS)
end

def what_was_put_off_runs(due)
  await_runs('later', LATER)
  check 'scheduled jobs that ran early', [], runs('later').select { |_, time| time < due }
  await_runs('failing', 2 * FAILING)
end

# A process writes its last counts when it ends.
def processes_stop
  check 'processes after the kill', $processes.sort, Sidekiq::ProcessSet.new.map { |process| process['pid'] }.sort
  Sidekiq::ProcessSet.new.each(&:stop!)
  until $processes.empty?
    _, status = await { Process.wait2($processes.last, Process::WNOHANG) }
    $processes.pop
    check 'exit code of a process', 0, status.exitstatus
  end
  check 'ProcessSet at the end', 0, Sidekiq::ProcessSet.new.size
end

def all_is_counted
  once = { 'backlog' => BACKLOG, 'held' => THREADS, 'stream' => STREAM, 'afterwards' => THREADS, 'later' => LATER, 'hopeless' => 1 }
  once.each { |kind, count| check "#{kind}: jobs that did not run once", {}, miscounted(kind, count) }
  check 'failing: jobs that did not run twice', {}, miscounted('failing', FAILING, 2)
  check 'runs of the deleted job', [], runs('cancelled')
  processed = once.values.sum + (2 * FAILING)
  check 'processed and failed', [processed, FAILING + 1], stats(:processed, :failed)
  # Two days, in case midnight has passed.
  check 'processed by day', processed, Sidekiq::Stats::History.new(2).processed.values.sum
  check 'jobs that are left', [0, 0, 0, 0], stats(:enqueued, :scheduled_size, :retry_size, :workers_size)
  check 'DeadSet', [['hopeless', 0]], Sidekiq::DeadSet.new.map(&:args)
end

def errors_in(log) = File.readlines(File.join(FOLDER, log)).grep(/ERROR|Redis::\w+Error/)

begin
  FileUtils.touch(RUNS)
  jobs_wait_for_a_process
  processes_start
  due = jobs_are_put_off
  a_node_dies_under_load
  the_process_at_that_node_goes_on
  what_was_put_off_runs(due)
  processes_stop
  all_is_counted
  check 'errors of the processes at the other nodes', [], errors_in('0.log') + errors_in('1.log')
ensure
  $processes.each { |pid| Process.kill('KILL', pid) && Process.wait(pid) }
  Dir.glob('*.log', base: FOLDER) { |log| puts "#{log}:", errors_in(log).first(10) } if $! || $failures.any?
  FileUtils.remove_entry(FOLDER)
end
