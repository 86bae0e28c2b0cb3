# The load of the benchmark's row for Sidekiq: adds jobs one by one, while a process with default settings runs them.
#
#   ruby sidekiq.rb PORT
#
# Each line of the input is a number of jobs, and is answered with "done" when they have run.

require 'sidekiq'

# Debian's redis-rb is newer than its Sidekiq, and would warn at each job.
Redis.silence_deprecations = true

# The jobs report on a pipe, which costs the servers nothing.
REPORTS_FD = 9

class Mail
  include Sidekiq::Job

  def perform(_number) = REPORTS.syswrite('.')
end

if Sidekiq.server?
  REPORTS = IO.new(REPORTS_FD, 'w')
else
  ENV['REDIS_URL'] = "redis://127.0.0.1:#{ARGV.fetch(0)}/0"
  reports, writer = IO.pipe
  worker = spawn('sidekiq', '-r', File.expand_path(__FILE__), REPORTS_FD => writer, in: File::NULL, out: File::NULL)
  writer.close
  begin
    $stdin.each_line do |line|
      jobs = Integer(line)
      finished = Thread.new { reports.read(jobs) }
      jobs.times { |number| Mail.perform_async(number) }
      abort 'Sidekiq has ended' unless finished.value&.size == jobs
      $stdout.syswrite("done\n")
    end
  ensure
    Process.kill('TERM', worker)
    Process.wait(worker)
  end
end
