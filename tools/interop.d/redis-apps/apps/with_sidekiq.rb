require "sidekiq"

# Sidekiq has no results, so the job "result" is a plain one.
class Work
  include Sidekiq::Job
  sidekiq_retry_in { 1 }

  def perform(name)
    done = ENV.fetch("DONE_FILE")
    fails = name == "retried" && !File.read(done).include?("failed")
    File.write(done, fails ? "failed\n" : "#{name}\n", mode: "a")
    raise "planned failure" if fails
  end
end

if $PROGRAM_NAME == __FILE__
  Work.perform_async("retried")
  Work.perform_in(1, "scheduled")
  Integer(ENV.fetch("JOBS")).times { |name| Work.perform_async(name.to_s) }
  Work.perform_async("result")
end
