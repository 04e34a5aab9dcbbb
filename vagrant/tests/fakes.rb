# Fake providers, guests and download servers, loaded as the user's own Vagrantfile.
#
# A guest is a set of files in its machine's directory. Everything that happens is printed.

%w[etc open3 vagrant/util/downloader].each { |library| require library }

module Fakes
  KUBECONFIG = <<~YAML
    clusters: [{name: skiff, cluster: {server: "https://127.0.0.1:6443"}}]
    users: [{name: skiff-admin, user: {token: fresh}}]
    contexts: [{name: skiff, context: {cluster: skiff, user: skiff-admin}}]
    current-context: skiff
  YAML

  # Serves https://HOST/PATH from VAGRANT_HOME/served/HOST/PATH.
  module LocalDownloads
    def initialize(source, *rest)
      puts "request: #{source}"
      super(source.sub(%r{\Ahttps?://}, "file://#{Vagrant.user_data_path}/served/"), *rest)
    end
  end
  Vagrant::Util::Downloader.prepend(LocalDownloads)

  # FAKE_HOST gives the host's CPUs and its memory in GB. Without the second number, there is no sysconf, as on Windows.
  if ENV["FAKE_HOST"]
    cpus, memory_gb = ENV["FAKE_HOST"].split.map(&:to_i)
    Etc.define_singleton_method(:nprocessors) { cpus }
    Etc.define_singleton_method(:sysconf) { |name| name == Etc::SC_PAGESIZE ? 2**30 : memory_gb || raise(NotImplementedError) }
  end

  class Provider < Vagrant.plugin("2", :provider)
    def initialize(machine)
      @machine = machine
      @halted = machine.data_dir.join("halted")
    end

    def state
      id = @halted.exist? ? :poweroff : :running
      id = :not_created unless @machine.id
      Vagrant::MachineState.new(id, id.to_s, id.to_s)
    end

    def action(name)
      steps = Vagrant::Action::Builder.new
      steps.use(Vagrant::Action::Builtin::HandleBox) if name == :up && !@machine.id
      steps.use(Vagrant::Action::Builtin::Provision) if %i[up provision].include?(name)
      steps.use(->(_) { act(name) })
    end

    def act(name)
      case name
      when :up
        puts "boot: #{@machine.name} from #{@machine.box&.name}, MAC #{@machine.config.vm.base_mac}"
        puts "size: #{@machine.name} has #{sizes.join(" ")}" if @machine.provider_name == :virtualbox
        @machine.id = @machine.name
        FileUtils.rm_f(@halted)
      when :halt then @halted.write("")
      when :destroy then @machine.id = nil
      end
    end

    # The options for VBoxManage, of which the last counts.
    def sizes
      @machine.provider_config.customizations.map(&:last).select { |command| command[0] == "modifyvm" }.to_h { |command| command[2, 2] }.to_a
    end
  end

  class Communicator < Vagrant.plugin("2", :communicator)
    def initialize(machine)
      @name = machine.name
      @member = machine.data_dir.join("member")
      @group = machine.env.local_data_path.join("group")
      @disk = machine.data_dir.join("disk")
    end

    def upload(from, to)
      FileUtils.mkdir_p("#{@disk}#{File.dirname(to)}")
      FileUtils.cp_r(from, "#{@disk}#{to}")
    end

    def download(from, to)
      FileUtils.cp("#{@disk}#{from}", to)
    end

    def test(command, _options = nil)
      !command.include?("/var/lib/skiff") || @member.exist?
    end

    def sudo(script, _options = nil)
      case script
      when /print-architecture/ then yield :stdout, "amd64\n"
      when /echo stranger/ then yield :stdout, "stranger\n" unless @member.exist?
      when /skiff kubeconfig/ then yield :stdout, KUBECONFIG
      when /skiff token create.*/
        puts "#{@name} runs: #{$&}"
        yield :stdout, "skiff1.pin.abcdef.secret\n"
      when /member list/ then yield :stdout, @group.read
      when /member remove \d+/ then puts "#{@name} runs: #{$&}"
      when /install -d -m 700/ then return shell(script)
      when /build-in-guest/ then return build(script)
      when %r{cd /var/tmp/built} then yield :stdout, Dir.children("#{@disk}/var/tmp/built").sort.join(" ")
      when /provision (server|agent) .*/
        puts "#{@name} runs: #{$&}"
        puts "#{@name} has #{$&}" if script =~ /SKIFF_TOKEN=\S+|token delete \w+/
        @member.write("")
        @group.write("#{@name[/\d+/]} #{@name} #{script[/--node-ip (\S+)/, 1]}:6443 voter\n", mode: "a")
        return shell(script) if script.include?("is_applied")
      end
      0
    end

    private

    # Runs a script on the guest's files, with fake programs. FAKE_FAILURE makes `skiffctl` fail.
    # `skiffctl get` finds the objects of a file that says "exists".
    def shell(script)
      programs = <<~SCRIPT
        bash() { mkdir -p #{@disk}/var/lib/skiff/pki && touch #{@disk}/var/lib/skiff/pki/ca.crt; }
        skiff() { :; }; install() { mkdir -p "${@: -1}"; }; mktemp() { command mktemp -d -p #{@disk}; }
        skiffctl() {
          [ "$1" != get ] || { grep exists "$3"; return; }
          echo "runs: skiffctl $1" $(ls "$3"); [ -z "$FAKE_FAILURE" ]
        }
      SCRIPT
      FileUtils.mkdir_p("#{@disk}/var/lib")
      said, status = Open3.capture2e("bash", "-c", "#{programs}\n#{script.gsub("/var/", "#{@disk}/var/")}")
      puts said
      status.exitstatus
    end

    # Makes a package of the version FAKE_VERSION, or fails with FAKE_FAILURE.
    def build(script)
      puts "#{@name} builds: #{Open3.capture2("tar", "-tf", "#{@disk}/var/tmp/source.tar.gz").first.split.join(" ")}"
      return 1 if ENV["FAKE_FAILURE"]
      shell("#{script[/^rm .*/]}\nmkdir -p /var/tmp/built && touch /var/tmp/built/skiff_${FAKE_VERSION:-0.1.4}_amd64.deb")
    end
  end

  class Plugin < Vagrant.plugin("2")
    name "fakes"
    %i[virtualbox libvirt parallels].each { |name| provider(name) { Provider } }
    communicator(:fake) { Communicator }
  end
end

Vagrant.configure("2") { |config| config.vm.communicator = :fake }
